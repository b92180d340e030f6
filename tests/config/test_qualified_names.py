"""The two syntaxes with an `@`: `account@node` and `job@grant`."""

import pytest

from maxwell.config.account_names import AccountName, is_qualified, join_account, split_account
from maxwell.config.job_names import grant_id_of, has_grant_suffix, split_grant_suffix


@pytest.mark.parametrize(("account", "home"), [("team", ""), ("team@a", "a"), ("team@a@b", "a@b")])
def test_account_splits_at_the_first_separator_and_joins_again(account, home):
    assert split_account(account) == AccountName(name="team", home=home)
    assert join_account("team", home) == account
    assert is_qualified(account) == bool(home)


def test_account_with_an_empty_home_is_qualified():
    assert is_qualified("team@")
    assert split_account("team@") == AccountName(name="team", home="")


@pytest.mark.parametrize(
    ("name", "suffix", "grant_id"),
    [("job", "", ""), ("job@00aa", "@00aa", "00aa"), ("job@", "@", "")],
)
def test_job_name_splits_without_losing_its_suffix(name, suffix, grant_id):
    assert split_grant_suffix(name) == ("job", suffix)
    assert grant_id_of(name) == grant_id
    assert has_grant_suffix(name) == bool(suffix)
