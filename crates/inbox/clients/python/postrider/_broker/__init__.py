"""Receiving, acknowledging and parking messages."""
