"""Soak test: inject faults into a running service, then verify its delivery guarantees.

Run ``python -m tests.support.soak --seconds 60 --seed 7`` from a checkout.
"""
