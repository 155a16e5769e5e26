"""In a web test, the defaults of SQLAlchemy's and SQLModel's columns read the simulated clock, and increase."""

from __future__ import annotations

import time
from datetime import UTC, date, datetime, timedelta
from functools import partial
from itertools import pairwise

import pytest
import sqlalchemy as sa
import sqlmodel
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, Session, mapped_column

from palm.testing import Simulation, explore
from tests.support.tools import require

pytestmark = pytest.mark.filterwarnings("ignore::palm.testing.WeakTestWarning", "ignore:.*utcnow:DeprecationWarning")
briefly = explore(budget_s=0.01, faults=["delay"])


class Base(DeclarativeBase):
    pass


class Row(Base):
    __tablename__ = "rows"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(default="")
    created: Mapped[datetime] = mapped_column(default=datetime.now)
    changed = sa.Column(sa.DateTime, default=datetime.utcnow, onupdate=datetime.utcnow)
    aware = sa.Column(sa.DateTime, default=partial(datetime.now, tz=UTC))
    day = sa.Column(sa.Date, default=date.today)
    seconds = sa.Column(sa.Double, default=time.time)


class DataRow(MappedAsDataclass, Base):
    __tablename__ = "data_rows"
    id: Mapped[int] = mapped_column(primary_key=True, init=False)
    created: Mapped[datetime] = mapped_column(default_factory=datetime.now)


class ModelRow(sqlmodel.SQLModel, table=True):
    metadata = Base.metadata
    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    created: datetime = sqlmodel.Field(default_factory=datetime.now, sa_type=sa.DateTime)


def add_rows(url, kind=Row):
    engine = sa.create_engine(url.replace("postgresql:", "postgresql+psycopg:"))
    Base.metadata.create_all(engine)
    with Session(engine) as db, db.begin():
        db.add_all([kind() for _ in range(3)])
        db.flush()
        db.execute(sa.insert(kind), [{}] * 2)
        created = db.scalars(sa.select(kind.created).order_by(kind.id)).all()
    engine.dispose()
    return created


def application(url, kind=Row):
    def app(environ, start_response):
        add_rows(url, kind)
        start_response("200 OK", [])
        return []

    return app


def assert_increasing_until_now(created, count):
    assert len(created) == count
    assert all(earlier < later for earlier, later in pairwise(created))
    assert datetime.now() - timedelta(minutes=1) < created[0] and created[-1] <= datetime.now()


@pytest.mark.parametrize("kind", [Row, ModelRow])
@briefly
def test_rows_of_the_test_and_of_requests_increase(sim, kind):
    url = f"sqlite:///{sim.folder}/db"
    add_rows(url, kind)
    sim.serve_web(application(url, kind)).client().post("/")
    assert_increasing_until_now(add_rows(url, kind), 15)


def test_rows_of_setup_come_first_and_every_run_is_the_same():
    require("postgres")
    runs = set()

    @briefly
    def test(sim):
        url = sim.postgres(setup=add_rows)
        created = add_rows(url)
        assert_increasing_until_now(created, 10)
        runs.add(tuple(created))
        sim.serve_web(application(url)).client().post("/")

    test()
    assert len(runs) == 1


@pytest.fixture(scope="module")
def seeded(tmp_path_factory):
    add_rows(url := f"sqlite:///{tmp_path_factory.mktemp('seeded')}/db")
    return url


def test_a_plain_test_has_the_clock_before_it_serves(seeded, sim):
    add_rows(seeded)
    sim.serve_web(application(seeded)).client().post("/")
    assert_increasing_until_now(add_rows(seeded), 20)


def test_every_way_to_read_the_clock_is_simulated(sim):
    sim.serve_web(application(""))
    engine = sa.create_engine("sqlite://")
    Base.metadata.create_all(engine)
    with Session(engine) as db:
        db.add_all([row := Row(), data_row := DataRow()])
        db.commit()
        moments = [row.created, row.changed, row.aware, datetime.fromtimestamp(row.seconds), data_row.created]
        assert all(abs(datetime.now() - moment) < timedelta(seconds=1) for moment in moments), moments
        assert row.day == date.today()
        for change in (partial(setattr, row, "name", "a"), partial(db.execute, sa.update(Row).values(name="b"))):
            sim.run(60)
            change()
            db.commit()
            assert timedelta(0) <= datetime.now() - row.changed < timedelta(seconds=1)
    engine.dispose()


def test_an_insert_inside_another_statement_has_the_clock(sim):
    statement = sa.select(Row).from_statement(sa.insert(Row).returning(Row))
    sim.serve_web(application(""))
    engine = sa.create_engine("sqlite://")
    Base.metadata.create_all(engine)
    with Session(engine) as db:
        assert_increasing_until_now([db.scalars(statement).one().created], 1)
    engine.dispose()


@pytest.mark.parametrize("kind", [Row, ModelRow])
def test_the_real_clock_is_back_after_the_simulation(tmp_path, kind):
    with Simulation() as sim:
        url = f"sqlite:///{tmp_path}/db"
        sim.serve_web(application(url, kind)).client().post("/")
    began = datetime.now()
    assert began <= add_rows(url, kind)[-1] <= datetime.now()
