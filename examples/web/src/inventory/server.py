"""The service's functions. A message can be delivered twice, so each of them is idempotent."""

import asyncio
import secrets
from contextvars import ContextVar

from pydantic import BaseModel, PositiveInt
from sqlalchemy import select
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import async_sessionmaker

import palm

from .database import Order, Stock, User, make_engine
from .errors import NameTaken, NotFound, NotLoggedIn, OutOfStock
from .passwords import hash_password, is_password
from .settings import Settings

PUBLIC_FUNCTIONS = {"sign_up", "log_in", "stock"}
USER: ContextVar[str] = ContextVar("user")


class Login(BaseModel):
    token: str


class Receipt(BaseModel, from_attributes=True):
    id: str
    item: str
    count: int


class Inventory(palm.RegisteredServer):
    async def on_start(self) -> None:
        self.settings = Settings()
        self.engine = make_engine(self.settings.database_url)
        self.sessions = async_sessionmaker(self.engine, expire_on_commit=False)
        # A single statement needs no transaction, which would cost two more round trips.
        self.autocommit = async_sessionmaker(self.engine.execution_options(isolation_level="AUTOCOMMIT"))
        async with self.engine.connect():  # an instance that cannot reach the database should not start
            pass

    async def on_stop(self) -> None:
        await self.engine.dispose()

    @palm.middleware
    async def authenticate(self, call: palm.ServerCall) -> None:
        if call.function in PUBLIC_FUNCTIONS:
            return
        token = call.headers.get("x-user-token", "")
        async with self.autocommit() as session:
            name = await session.scalar(select(User.name).where(User.token == token))
        if name is None:
            raise NotLoggedIn("log in first")
        USER.set(name)

    @palm.rpc
    async def sign_up(self, name: str, password: str) -> Login:
        """Create a user, and return their API token."""
        password_hash = await asyncio.to_thread(hash_password, password, self.settings.password_iterations)
        add_user = insert(User).values(name=name, password_hash=password_hash, token=secrets.token_hex(16))
        async with self.autocommit() as session:
            await session.execute(add_user.on_conflict_do_nothing())
        try:
            return await self.log_in(name, password)
        except NotLoggedIn:
            raise NameTaken("this name is taken") from None

    @palm.rpc
    async def log_in(self, name: str, password: str) -> Login:
        """Return a user's API token."""
        async with self.autocommit() as session:
            user = await session.get(User, name)
        if user is None or not await asyncio.to_thread(is_password, password, user.password_hash):
            raise NotLoggedIn("wrong name or password")
        return Login(token=user.token)

    @palm.rpc
    async def stock(self, item: str) -> int:
        """Return how many of an item are left."""
        async with self.autocommit() as session:
            stock = await session.get(Stock, item)
        if stock is None:
            raise NotFound("no such item", details={"item": item})
        return stock.count

    @palm.rpc(retries=3, backoff=0.1, retry_on=(OSError, DBAPIError))  # a commit that fails may have taken effect
    async def order(self, item: str, count: PositiveInt = 1) -> Receipt:
        """Take items from the stock."""
        async with self.sessions.begin() as session:
            stock = await session.get(Stock, item, with_for_update=True)
            if stock is None:
                raise NotFound("no such item", details={"item": item})
            order = await session.get(Order, self.message.id)  # a second delivery has the same id
            if order is None:
                if stock.count < count:
                    raise OutOfStock(f"not enough {item}", details={"left": stock.count})
                stock.count -= count
                order = Order(id=self.message.id, buyer=USER.get(), item=item, count=count)
                session.add(order)
        return Receipt.model_validate(order)

    @palm.rpc
    async def cancel(self, order_id: str) -> None:
        """Put the items of one of your orders back."""
        async with self.sessions.begin() as session:
            order = await session.get(Order, order_id, with_for_update=True)
            if order is None or order.buyer != USER.get():
                raise NotFound("no such order")
            if not order.is_cancelled:
                stock = await session.get_one(Stock, order.item, with_for_update=True)
                stock.count += order.count
                order.is_cancelled = True

    @palm.rpc
    async def orders(self) -> list[Receipt]:
        """List your orders that are not cancelled."""
        own = select(Order).filter_by(buyer=USER.get(), is_cancelled=False).order_by(Order.item, Order.count)
        async with self.autocommit() as session:
            return [Receipt.model_validate(order) for order in await session.scalars(own)]
