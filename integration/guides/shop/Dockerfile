FROM registry.example.org/python:3.11
WORKDIR /app
COPY app.py .
CMD ["gunicorn", "--bind", "0.0.0.0:80", "app:app"]
