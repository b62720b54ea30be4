"""Pages, filters, searches and exports lists that may be too long to count."""
