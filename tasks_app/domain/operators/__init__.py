"""Users of the admin site: their permissions, second factors and bulk actions."""
