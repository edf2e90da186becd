//! Compares the patterns of a topic exchange with each other.

/// Whether `wide` certainly selects every key that `narrow` does.
pub(crate) fn covers(wide: &str, narrow: &str) -> bool {
    relate(wide, narrow, false, |wide, narrow| narrow != "#" && (wide == "*" || wide == narrow))
}

/// Whether both patterns select some key.
pub(crate) fn overlaps(one: &str, other: &str) -> bool {
    relate(one, other, true, |one, other| one == "*" || other == "*" || one == other)
}

/// Aligns the words of two patterns. A `#` of the first takes any words of the second, and with `is_mutual` the reverse holds too.
fn relate(one: &str, other: &str, is_mutual: bool, fits: fn(&str, &str) -> bool) -> bool {
    let [one, other] = [one, other].map(|pattern| pattern.split('.').collect::<Vec<_>>());
    // `reached[i][j]` says that the first i words of one pattern can be aligned with the first j of the other.
    let mut reached = vec![vec![false; other.len() + 2]; one.len() + 2];
    reached[0][0] = true;
    for i in 0..=one.len() {
        for j in 0..=other.len() {
            if !reached[i][j] {
                continue;
            }
            let (left, right) = (one.get(i).copied(), other.get(j).copied());
            if left == Some("#") || is_mutual && right == Some("#") {
                (reached[i + 1][j], reached[i][j + 1]) = (true, true);
            } else if left.zip(right).is_some_and(|(left, right)| fits(left, right)) {
                reached[i + 1][j + 1] = true;
            }
        }
    }
    reached[one.len()][other.len()]
}
