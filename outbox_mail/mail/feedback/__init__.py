"""Delivery feedback: the notifications that providers and mail servers send after accepting an email."""
