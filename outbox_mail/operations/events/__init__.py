"""Operations specific to integration events."""
