"""asyncio utilities: supervised background tasks, backoff, clocks and watched values."""
