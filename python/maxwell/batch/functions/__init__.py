"""Python functions as a batch's command and judge.

Each function becomes a *package*: a directory with its pickle, the source of the user's modules
that it needs, and the script that calls it. The job's command or judge runs that script, so the
node sees an ordinary job, and only jobs load a pickle.

1. `preparation` builds the packages, and turns the functions into a command and a judge.
2. `store` keeps the packages in the node's state, which is sealed with the run. While the node
   runs, it copies them to a path that does not change when the run is resumed.
3. `runner` is the script.

Modules are saved as source. By name alone, the digest would not cover them, and a confined job
could rewrite its judge. Pickled by value, a module that creates its client on import would be
refused.
"""
