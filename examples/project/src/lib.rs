//! Adds up a receipt. The project of the README, with which to try `evalmesh run cargo test`.

/// The sum of all lines of the form `name price`, in cents.
pub fn total(receipt: &str) -> Result<u64, std::num::ParseIntError> {
    receipt
        .lines()
        .filter_map(|line| line.split_once(' '))
        .map(|(_, price)| price.parse::<u64>())
        .sum()
}
