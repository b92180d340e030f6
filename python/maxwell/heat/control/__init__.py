"""The parts of `HeatNode`. Each owns its state and uses only parts listed before it.

`outbox`, `host_state`, `power_report_audit`, `gossip_rounds`, `alert_relay`, `capacity_offers`,
`target_selector`, `migration`, `evacuation`.
"""
