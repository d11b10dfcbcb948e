"""Categories of optional email, and the people who have unsubscribed from them."""
