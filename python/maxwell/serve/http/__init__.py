"""Components of the API process: routing, authentication, validation and streaming.

`maxwell.serve.web` assembles them into an application.
"""
