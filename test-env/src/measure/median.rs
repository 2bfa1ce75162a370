/// Returns the median. For an even number of values, this is the mean of the two middle ones.
///
/// # Panics
/// Panics if `all` is empty.
#[must_use]
pub fn median(mut all: Vec<f64>) -> f64 {
    all.sort_by(f64::total_cmp);
    f64::midpoint(all[(all.len() - 1) / 2], all[all.len() / 2])
}

/// Returns the median of the ratios within a round, so that a temporary slowdown of the machine
/// affects both sides alike.
///
/// # Panics
/// Panics if there are no rounds.
#[must_use]
pub fn median_ratio(measured: &[f64], reference: &[f64]) -> f64 {
    let rounds = measured.iter().zip(reference);
    median(rounds.map(|(own, other)| own / other).collect())
}

/// Like [`median_ratio`], but for the differences.
///
/// # Panics
/// Panics if there are no rounds.
#[must_use]
pub fn median_difference(measured: &[f64], reference: &[f64]) -> f64 {
    let rounds = measured.iter().zip(reference);
    median(rounds.map(|(own, other)| own - other).collect())
}
