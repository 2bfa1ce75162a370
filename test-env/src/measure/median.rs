/// Returns the median. For an even number of values, this is the mean of the two middle ones.
///
/// # Panics
/// Panics if `all` is empty.
#[must_use]
pub fn median(mut all: Vec<f64>) -> f64 {
    all.sort_by(f64::total_cmp);
    f64::midpoint(all[(all.len() - 1) / 2], all[all.len() / 2])
}
