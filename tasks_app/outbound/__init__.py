"""HTTP requests that Orbit sends to other systems."""
