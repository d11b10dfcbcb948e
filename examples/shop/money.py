"""Currency formatting."""

_SYMBOLS = {"TRY": "₺", "EUR": "€", "USD": "$"}


def format_money(amount: int, currency: str, locale: str) -> str:
    """Format ``amount``, given in the currency's smallest unit, for ``locale``: ₺1.249,90 or €1,249.90."""
    text = f"{amount / 100:,.2f}"
    if locale.partition("-")[0] in {"tr", "de"}:
        text = text.translate(str.maketrans(",.", ".,"))
    return f"{_SYMBOLS.get(currency, currency + ' ')}{text}"
