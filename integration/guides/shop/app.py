"""A shop that stores its orders in PostgreSQL, once it has been given a password."""

from contextlib import closing
from pathlib import Path

import psycopg2
from flask import Flask

VERSION = "1"
SECRET = Path("/run/secrets/db_password")
app = Flask(__name__)


def query(sql, *values):
    database = psycopg2.connect(host="db", user="postgres", password=SECRET.read_text(), connect_timeout=10)
    with closing(database), database, database.cursor() as cursor:
        cursor.execute(f"create table if not exists orders (name text); {sql}", values)
        return [name for (name,) in cursor]


@app.get("/health")
def show_version():
    return VERSION


@app.get("/orders")
def list_orders():
    return query("select name from orders")


@app.post("/orders/<name>")
def add_order(name):
    return query("insert into orders values (%s) returning name", name)


@app.delete("/orders")
def delete_orders():
    return query("delete from orders returning name")


if SECRET.exists():
    list_orders()  # like most applications, it doesn't start without its database
