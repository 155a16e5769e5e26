"""Simulated threads, locks and asyncio event loops."""
