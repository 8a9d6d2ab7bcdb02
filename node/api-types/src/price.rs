//! Converts between the decimal prices and costs that users see, and the core's integer millionths.

use hodei_state::price::Price;

const MILLION: f64 = 1e6;
const HOUR_MS: f64 = 3.6e6;

/// Rounds a price to millionths. `None` if it is negative, too high, not a number, or would be rounded to nothing.
pub fn from_decimal(price: f64) -> Option<Price> {
    let is_valid = price == 0.0 || (to_decimal(Price(1))..=to_decimal(Price::MAX)).contains(&price);
    is_valid.then(|| Price((price * MILLION).round() as u64))
}

pub fn to_decimal(price: Price) -> f64 {
    price.0 as f64 / MILLION
}

/// Converts a [`Price`] times milliseconds to a cost with six decimal places.
pub fn cost(price_ms: u128) -> f64 {
    (price_ms as f64 / HOUR_MS).round() / MILLION
}

/// Formats a cost with two decimal places, or with all of them if it would otherwise look free.
pub fn cost_text(cost: f64) -> String {
    if cost > 0.0 && cost < 0.01 { cost.to_string() } else { format!("{cost:.2}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_valid_price_comes_back_unchanged() {
        for price in [0.0, 0.000_001, 0.14, 32.7726, 1e9] {
            assert_eq!(from_decimal(price).map(to_decimal), Some(price));
        }
        for price in [-0.01, 1e-7, 2e9, f64::NAN, f64::INFINITY] {
            assert_eq!(from_decimal(price), None, "{price}");
        }
    }

    #[test]
    fn a_small_cost_does_not_look_free() {
        assert_eq!([0, 9_000, 1_800_000].map(|ms| cost_text(cost(140_000 * ms))), ["0.00", "0.00035", "0.07"]);
    }
}
