"""One bug in many styles: a function makes nine writes, and a kill after the sixth loses the seventh."""

KEYS = ["seen", "priced", "taxed", "reserved", "indexed", "claimed", "published", "counted", "done"]

_SOURCE = '''
import asyncio, functools, os, threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
import palm
{imports}

INSERT = "INSERT INTO marks VALUES (%s) ON CONFLICT DO NOTHING"

def migrate(url):
    import psycopg
    with psycopg.connect(url) as db:
        db.execute("CREATE TABLE marks (name text PRIMARY KEY)")
        db.execute("""CREATE FUNCTION claim(key text) RETURNS bool LANGUAGE sql AS $$
            WITH new AS (INSERT INTO marks VALUES (key) ON CONFLICT DO NOTHING RETURNING 1) SELECT count(*) > 0 FROM new
        $$""")

def connect(**options):
    return psycopg.connect(os.environ["DATABASE_URL"], **options)

def logged(function):
    @functools.wraps(function)
    def wrapper(*arguments):
        return function(*arguments)
    return wrapper

@contextmanager
def transaction():
    with closing(connect()) as db:
        yield db
        db.commit()

def cache():
    return redis.Redis("cache")

def add(key):
    return bool(cache().sadd("marks", key))

logged_add = logged(add)

def adding(key):
    yield add(key)

async def add_later(key):
    return add(key)

def in_thread(key):
    results = []
    (thread := threading.Thread(target=lambda: results.append(add(key)))).start()
    thread.join()
    return results[0]

def save(key):
    with orm.Session(sqlalchemy.create_engine("postgresql+psycopg://", creator=connect)) as session:
        is_new = session.get(Mark, key) is None
        session.merge(Mark(name=key))
        session.commit()
        return is_new

def is_published():
    {read}

class Shop(palm.RegisteredServer):
    def __init__(self):
        self.pool = ThreadPoolExecutor(1)

    @palm.rpc
    {kind} place(self) -> None:
{body}

    @palm.rpc
    def published(self) -> bool:
        return {published}

def check(history):
    assert is_published(), "the event is lost"
'''
_ORM = """import psycopg, sqlalchemy
from sqlalchemy import orm

class Base(orm.DeclarativeBase):
    pass

class Mark(Base):
    __tablename__ = "marks"
    name: orm.Mapped[str] = orm.mapped_column(primary_key=True)
"""
_READS = {
    "redis": 'return bool(cache().sismember("marks", "published"))',
    "postgres": 'with connect() as db: return ("published",) in db.execute("SELECT name FROM marks").fetchall()',
    "store": "return True  # a scenario's check cannot read the store",
}
_CLAIM = "[is_new] = db.execute('SELECT claim(%s)', [KEY]).fetchone()"

STYLES = {
    "inline": ("redis", "is_new = cache().sadd('marks', KEY)"),
    "helper": ("redis", "is_new = add(KEY)"),
    "to_thread": ("redis", "is_new = await asyncio.to_thread(add, KEY)"),
    "store": ("store", "is_new = self.store.put_if_absent(KEY, b'1')"),
    "sql function": ("postgres", f"with connect(autocommit=True) as db: {_CLAIM}"),
    "sql function and commit": ("postgres", f"with connect() as db: {_CLAIM}"),
    "decorator": ("redis", "is_new = logged_add(KEY)"),
    "context manager": ("postgres", "with transaction() as db: is_new = db.execute(INSERT, [KEY]).rowcount"),
    "generator": ("redis", "[is_new] = adding(KEY)"),
    "orm": ("postgres", "is_new = save(KEY)"),
    "task": ("redis", "is_new = await asyncio.create_task(add_later(KEY))"),
    "thread pool": ("redis", "is_new = self.pool.submit(add, KEY).result()"),
    "thread": ("redis", "is_new = in_thread(KEY)"),
    "anyio": ("redis", "is_new = await anyio.to_thread.run_sync(add, KEY)"),
}
"""The service of each style, and its statement that makes one write."""


def source_of(style, *, has_bug=True):
    service, statement = STYLES[style]
    lines = [statement.replace("KEY", repr(key)) for key in KEYS]
    if has_bug:
        lines[6] = f"if is_new:\n            {lines[6]}"
    return _SOURCE.format(
        imports=_ORM if style == "orm" else "import psycopg" if service == "postgres" else "import anyio, redis",
        read=_READS[service],
        kind="async def" if "await" in statement else "def",
        body="\n".join(f"        {line}" for line in lines),
        published="self.store.get('published') is not None" if service == "store" else "is_published()",
    )
