"""The set-up of a job whose limits bound hosted tools."""

from maxwell.gateway.shared.billing_ipc import Setup


def job_setup(requires=(False, True), **more):
    return Setup(
        key="root",
        variables={"KEY": "root"},
        is_confined=False,
        requires=requires,
        providers={},
        own={},
        tariff_file="",
        read_timeout_s=1,
        **more,
    )
