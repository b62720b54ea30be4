"""Django database backends for MySQL, MariaDB and SQLite, and checks of the server's configuration."""
