"""The systems that receive the shop's events. They use a separate database and never access the shop's."""
