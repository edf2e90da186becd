"""Receiving and acknowledging messages."""
