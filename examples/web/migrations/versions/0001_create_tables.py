"""Creates the tables, and the first stock."""

import sqlalchemy as sa
from alembic import op

revision = "0001"
down_revision = None


def upgrade() -> None:
    op.create_table(
        "users",
        sa.Column("name", sa.String, primary_key=True),
        sa.Column("password_hash", sa.String, nullable=False),
        sa.Column("token", sa.String, nullable=False, unique=True),
    )
    stock = op.create_table(
        "stock",
        sa.Column("item", sa.String, primary_key=True),
        sa.Column("count", sa.Integer, nullable=False),
    )
    op.create_table(
        "orders",
        sa.Column("id", sa.String, primary_key=True),
        sa.Column("buyer", sa.String, sa.ForeignKey("users.name"), nullable=False, index=True),
        sa.Column("item", sa.String, sa.ForeignKey("stock.item"), nullable=False),
        sa.Column("count", sa.Integer, nullable=False),
        sa.Column("is_cancelled", sa.Boolean, nullable=False),
    )
    op.bulk_insert(stock, [{"item": "rope", "count": 1000}, {"item": "tar", "count": 2}])
