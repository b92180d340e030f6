"""Decides which files of its project a judged job gets, and which its judge gets.

The *project* is the directory of the submission. `named_paths` reads the paths that a program
spells out, and `ownership` divides the project's files into the job's code, the judge's code and
data, and *work*, which the job writes for the judge. `commands` makes their relative paths work
from another directory, `views` says what each sandbox shows, and `missing` recognises a failure for
lack of a file that it did not show. `judge_tests` finds the tests that a job must not change.
"""
