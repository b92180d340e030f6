"""Components of the API process: routing, authentication, validation and streaming.

`maxwell.node.http.app` assembles them into an application.

A model key's URLs are on the HTTPS port, or on the loopback port in the state directory's
`gateway.port`.
"""
