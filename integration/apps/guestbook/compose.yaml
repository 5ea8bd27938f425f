name: guestbook
services:
  web:
    build: .
    environment:
      DATABASE_URL: postgresql://postgres:secret@db/postgres
    depends_on:
      db: {condition: service_healthy}
    x-shoal:
      web: [app.example.org=8000]
      update_progress_deadline: 20s
  db:
    image: localhost/postgres
    environment:
      POSTGRES_PASSWORD: secret
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck:
      test: [CMD, pg_isready, -h, 127.0.0.1, -U, postgres]
      interval: 2s
      retries: 100
volumes:
  data:
