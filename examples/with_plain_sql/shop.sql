-- A shop in SQL alone: whoever calls place_order, in whatever language, asks for the mail as well.
CREATE TABLE IF NOT EXISTS orders (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    email text NOT NULL,
    total numeric NOT NULL
);

-- The order and its mail are written in the caller's transaction: both, or neither.
CREATE OR REPLACE FUNCTION place_order(name text, email text, total numeric) RETURNS bigint LANGUAGE sql AS $$
    WITH placed AS (
        INSERT INTO orders (email, total) VALUES (place_order.email, place_order.total) RETURNING id
    )
    INSERT INTO outbox_mail.email_messages ("to", template, parameters, idempotency_key, entity_type, entity_id)
    SELECT
        ARRAY[place_order.email],
        'ORDER_CONFIRMED',
        jsonb_build_object('order', id, 'name', name, 'total', total::text),
        format('order-%s-confirmed', id),
        'order',
        id
    FROM placed
    RETURNING entity_id::bigint;
$$;
