"""The tables, and the engine that reaches them."""

from sqlalchemy import ForeignKey, make_url
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column


def make_engine(url: str) -> AsyncEngine:
    return create_async_engine(make_url(url).set(drivername="postgresql+asyncpg"))


class Base(DeclarativeBase):
    pass


class User(Base):
    __tablename__ = "users"

    name: Mapped[str] = mapped_column(primary_key=True)
    password_hash: Mapped[str]
    token: Mapped[str] = mapped_column(unique=True)


class Stock(Base):
    __tablename__ = "stock"

    item: Mapped[str] = mapped_column(primary_key=True)
    count: Mapped[int]


class Order(Base):
    __tablename__ = "orders"

    id: Mapped[str] = mapped_column(primary_key=True)
    buyer: Mapped[str] = mapped_column(ForeignKey("users.name"), index=True)
    item: Mapped[str] = mapped_column(ForeignKey("stock.item"))
    count: Mapped[int]
    is_cancelled: Mapped[bool] = mapped_column(default=False)
