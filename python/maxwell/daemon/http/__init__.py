"""Components of the API process: routing, authentication, validation and streaming.

`maxwell.daemon.http.app` assembles them into an application.
"""
