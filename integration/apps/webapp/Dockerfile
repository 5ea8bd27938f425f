ARG REGISTRY
FROM ${REGISTRY}/python:3.11
RUN useradd --uid 1000 app
WORKDIR /app
COPY app.py .
USER app
EXPOSE 8000
CMD ["gunicorn", "--bind", "0.0.0.0:8000", "app:app"]
