"""A Django project that serves requests during a deploy. Its new code uses all that the installed Orbit offers."""
