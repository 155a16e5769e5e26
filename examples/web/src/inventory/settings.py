"""The service's settings. Environment variables override the file `.env`."""

from pydantic_settings import BaseSettings, SettingsConfigDict


class Settings(BaseSettings):
    model_config = SettingsConfigDict(env_file=".env", extra="ignore")

    database_url: str
    password_iterations: int = 600_000


class CheckoutSettings(BaseSettings):
    model_config = Settings.model_config

    bank_url: str
    redis_url: str
    smtp_host: str
    smtp_port: int = 25
