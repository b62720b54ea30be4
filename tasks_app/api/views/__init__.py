"""The views of the HTTP API, one module for each group of routes.

Before a method runs, `Endpoint.initial()` checks the request against the method's `@operation`, and leaves the input on
the view:

    self.principal   the caller's credential, which has the actions that the operation requires
    self.query       the query string, in which only the declared parameters are allowed
    self.document    the JSON body; `self.body(X)` checks it against the declaration `X`, and returns it as one
    self.http        Django's `HttpRequest`, for headers
"""
