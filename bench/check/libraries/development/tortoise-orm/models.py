from tortoise import Model, fields


class Tag(Model):
    name = fields.CharField(50, unique=True)
