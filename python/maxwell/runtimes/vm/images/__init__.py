"""Root images and boot files.

Processes share the image store through files and `flock`, so any of them may be killed. `origins`
records how to get an image again, `usage` marks those in use, and `cache` evicts the others or
waits. A job obtains its image from `pulls`, and so does a build. A wait calls
its `progress` callback repeatedly, which raises once the job has ended.

A *delta* stores only an image's differences from its *base*. Here, a *template* is an image that an
E2B client has built, and `templates/` has the *boot snapshots* of `vm.templates`. Images are not
built with mmdebstrap, which without root skips maintainer scripts or needs subordinate user IDs.
"""
