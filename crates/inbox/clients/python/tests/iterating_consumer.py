"""The manual's Django consumer, with a handler that can fail while it iterates over a server-side cursor."""

import signal
import threading
from os import environ
from typing import Any

import django
from django.conf import settings
from django.db import models
from psycopg.conninfo import conninfo_to_dict

import postrider.django

options = conninfo_to_dict(environ["DATABASE_URL"], connect_timeout=10)
default = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
settings.configure(DATABASES={"default": default})
django.setup()

failed: set[str] = set()


class Report(models.Model):  # type: ignore[misc]
    id = models.TextField(primary_key=True)

    class Meta:
        app_label, db_table = "reports", "report"


def handle(message: postrider.Message, connection: Any) -> None:
    if message.type == "fails_once" and message.id not in failed:
        failed.add(message.id)
        rows = Report.objects.iterator()
        for row in rows:
            raise RuntimeError(f"cannot use {row.id}")
    with connection.cursor() as cursor:
        cursor.execute("insert into handled (id) values (%s)", [message.id])


stop = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stop.set())
postrider.consume(
    "report-worker",
    handle,
    queue="reports",
    amqp_url=environ["AMQP_URL"],
    database=postrider.django.Database(),
    workers=8,
    stop=stop,
)
