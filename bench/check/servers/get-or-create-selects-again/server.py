import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import palm


class Base(DeclarativeBase):
    pass


class Group(Base):
    __tablename__ = "groups"
    id: Mapped[int] = mapped_column(primary_key=True)
    key: Mapped[str] = mapped_column(unique=True)


class Solver(palm.RegisteredServer):
    def __init__(self):
        self.engine = sa.create_engine("sqlite:///app.db", connect_args={"timeout": 30})

    @palm.rpc
    def group(self, key: str) -> int:
        query = sa.select(Group.id).filter_by(key=key)
        with Session(self.engine) as session:
            if session.scalar(query) is None:
                try:
                    session.add(Group(key=key))
                    session.commit()
                except sa.exc.IntegrityError:
                    session.rollback()
            return session.scalar(query)
