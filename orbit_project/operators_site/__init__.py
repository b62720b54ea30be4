"""Sets up the admin site for operators: layout, login, headers and middleware.

*Accounts* are users of this server. *Project users* log in to a Django project, which *forwards* their admin requests.
The *prefix* is the path under which a proxy or a project serves the site.
"""
