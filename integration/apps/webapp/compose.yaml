name: shop
services:
  web:
    build:
      context: .
      args: [REGISTRY]
    ports: ["8000:8000"]
    environment:
      DATABASE_URL: postgresql://shop:secret@db/shop
      BROKER_URL: amqp://shop:secret@broker
    depends_on:
      db: {condition: service_healthy}
      broker: {condition: service_healthy}
  db:
    # The data is in the image's VOLUME.
    image: ${REGISTRY}/postgres:15
    environment:
      POSTGRES_USER: shop
      POSTGRES_PASSWORD: secret
      TZ: UTC
    volumes: ["./schema.sql:/docker-entrypoint-initdb.d/schema.sql:ro"]
    healthcheck:
      test: [CMD, pg_isready, -h, db, -U, shop]
      interval: 2s
      retries: 100
  broker:
    image: ${REGISTRY}/rabbitmq:3
    environment:
      RABBITMQ_DEFAULT_USER: shop
      RABBITMQ_DEFAULT_PASS: secret
      TZ: UTC
    volumes: ["queues:/var/lib/rabbitmq"]
    healthcheck:
      test: [CMD, bash, -c, ": < /dev/tcp/127.0.0.1/5672"]
      interval: 2s
      retries: 100
volumes:
  queues:
