"""Circuit breakers, throttling and the messages parked under them."""
