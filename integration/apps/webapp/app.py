"""A shop that stores each order in PostgreSQL and queues it in RabbitMQ."""

import os
from contextlib import closing, contextmanager

import pika
import psycopg2
from flask import Flask, request

VERSION = "one"
app = Flask(__name__)


@contextmanager
def open_cursor():
    with closing(psycopg2.connect(os.environ["DATABASE_URL"])) as connection, connection:
        yield connection.cursor()


@contextmanager
def open_channel():
    with pika.BlockingConnection(pika.URLParameters(os.environ["BROKER_URL"])) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("orders", durable=True)
        yield channel


@app.get("/")
def describe():
    return {"version": VERSION, "uid": os.getuid()}


@app.post("/orders")
def create_order():
    item = request.form["item"]
    with open_cursor() as cursor, open_channel() as channel:
        cursor.execute("insert into orders (item, receipt) values (%s, %s)", (item, os.urandom(20_000)))
        channel.basic_publish("", "orders", item, pika.BasicProperties(delivery_mode=2))
    return "", 201


@app.get("/orders")
def list_orders():
    """Return the rows and the messages. Messages are not acknowledged, so they return to the queue."""
    with open_cursor() as cursor, open_channel() as channel:
        cursor.execute("select item from orders order by id")
        bodies = iter(lambda: channel.basic_get("orders")[2], None)
        return {"rows": [item for (item,) in cursor], "messages": [body.decode() for body in bodies]}
