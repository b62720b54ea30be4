"""The server that runs a node: HTTP, WebSockets, long polls and orderly shutdown. Begin with `node.py`.

part        a component that starts and stops with the node; a drain waits until each `is_drained`
loop        a periodic job with a thread of its own (`Loop`), as opposed to the event loop
caller      the application of a valid token, or else the client's address; its *key* names its share of a pool
load        the record of whether the node is overloaded (*heavy*), and of which callers are throttled or *flooding*
pace        the object that lets an idle (*quiet*) node poll less while it can trust PostgreSQL's notifications
channel     one HTTP connection
exchange    a complete request, together with the means to answer it; it is *gone* once its client has disconnected
front       the code that handles a request around Django's view
hold        to keep a long poll's response back in the event loop until something changes
"""
