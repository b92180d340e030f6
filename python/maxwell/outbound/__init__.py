"""HTTP broker that performs guests' `maxwell.request` calls under the operator's rules."""
