"""HTTP for whatever carries messages: ``net/http/client.py`` posts, ``net/http/response.py`` says what came back."""
