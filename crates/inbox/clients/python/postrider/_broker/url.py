"""Reads the URLs of RabbitMQ. No error repeats a part that could be a password."""

import re
from collections.abc import Sequence
from urllib.parse import urlsplit

import pika

from .._model import ESCAPE_HINT
from .._telemetry.log import log


def brokers(urls: str | Sequence[str]) -> list[pika.URLParameters]:
    urls = re.split(r",\s*(?=amqps?://)", urls) if isinstance(urls, str) else urls
    if not urls or not all(url.startswith(("amqp://", "amqps://")) for url in urls):
        raise ValueError("amqp_url must start with amqp:// or amqps://")
    return [_broker(url) for url in urls]


def _broker(url: str) -> pika.URLParameters:
    try:
        parts = urlsplit(url)
        has_several_hosts = "," in parts.netloc.rpartition("@")[2]
        _ = has_several_hosts or parts.port
    except ValueError:
        raise ValueError(f"the host or the port in amqp_url is invalid; also {ESCAPE_HINT}") from None
    if has_several_hosts:
        raise ValueError("a URL in amqp_url can have only one host: separate complete URLs with commas")
    if "/" in parts.path[1:].rstrip("/"):
        log.warning("the path of amqp_url is ignored from its second slash: write a slash in a name as %2F")
    return pika.URLParameters(url)
