"""A guestbook that stores each visit in PostgreSQL."""

import os

import psycopg2
from flask import Flask

VERSION = "one"
app = Flask(__name__)
database = psycopg2.connect(os.environ["DATABASE_URL"])
with database, database.cursor() as setup:
    setup.execute("create table if not exists entries (version text not null)")


@app.post("/")
def sign():
    with database, database.cursor() as cursor:
        cursor.execute("insert into entries values (%s); select count(*) from entries", (VERSION,))
        return {"version": VERSION, "entries": cursor.fetchone()[0]}
