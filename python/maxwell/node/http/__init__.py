"""Components of the API process: routing, authentication, validation and streaming.

`maxwell.node.http.app` assembles them into an application.
"""
