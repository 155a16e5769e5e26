"""Tells the drivers and frameworks through which servers do their I/O from the libraries that are checked with them."""

from __future__ import annotations

import sys
from collections.abc import Hashable
from functools import cache

from palm.sim.timeline.model import Execution, Step
from palm.sim.user_code.origin import SourceLine
from palm.sim.user_code.user_files import TOOLS, is_library, is_user_file

_NAMES = """aiohttp aioredis aiosmtplib aiosqlite anyio asgiref asyncpg backoff boto3 botocore django django_tasks dns
    fakeredis google greenlet grpc h11 httpcore httpx jinja2 loguru lupa msgspec numpy opentelemetry pandas peewee
    passlib prometheus_client psutil psycopg psycopg2 psycopg_binary psycopg_pool pyarrow pydantic pydantic_core redis
    requests s3transfer sentry_sdk sortedcontainers sqlalchemy sqlmodel structlog tenacity typing_extensions urllib3
    zmq
    aiohappyeyeballs aiosignal async_timeout certifi charset_normalizer frozenlist hiredis idna jmespath
    multidict propcache sniffio sqlparse yarl"""
FRAMEWORKS = TOOLS | frozenset(_NAMES.split())
"""The libraries that are not traced, because any use of them skips most of their code. Their globals stay shared."""


@cache
def is_framework(file: str) -> bool:
    folder = max((folder for folder in sys.path if file.startswith(f"{folder}/")), key=len, default="")
    package = file[len(folder) + 1 :].partition("/")[0].removesuffix(".py")
    return is_library(file) and package in FRAMEWORKS


def is_ordinary_library(file: str) -> bool:
    return is_library(file) and not is_framework(file)


@cache
def is_traced(file: str) -> bool:
    return is_user_file(file) or is_ordinary_library(file)


def own_lines(step: Step) -> tuple[SourceLine | None, ...]:
    """Return the stack of a step, without the lines of frameworks, which differ between a first use and later ones."""
    return step.source, *(line for line in step.stack if not is_framework(line.file))


def path_of(execution: Execution) -> Hashable:
    """Return the stacks of a call's operations, which tell its branches apart."""
    return frozenset(map(own_lines, execution.effects))
