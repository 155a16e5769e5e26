"""A web service that sells items from a stock. Its guide is docs/web-service.md."""
