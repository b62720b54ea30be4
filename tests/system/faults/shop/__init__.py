"""A small Django project that enqueues tasks through the outbox during the fault run. `shop_processes` starts it."""
