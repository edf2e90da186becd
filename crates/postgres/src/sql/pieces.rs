//! Reads a large value in pieces. tokio-postgres would need up to three times its size, and never shrinks its buffers.

/// The size of a piece. A larger value is worth a statement of its own.
pub(crate) const PIECE_BYTES: usize = 512 << 10;

/// An expression that returns one row for each piece of the `bytea` column `value`, in order, and one for an empty value or
/// NULL. The column must come from a subquery that has decompressed it, because each piece would do that again.
pub(crate) fn pieces(value: &str) -> String {
    format!(
        "substring({value} from generate_series(1, greatest(length({value}), 1), {PIECE_BYTES}) for {PIECE_BYTES})"
    )
}
