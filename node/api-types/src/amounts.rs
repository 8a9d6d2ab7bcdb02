//! Amounts of resources as text, such as `2 cores` or `1.5 GiB`.

/// Formats an amount of a resource. `what` is a resource name as in [`hodei_scheduler::verdict::Shortage::resource`].
pub fn amount_text(what: &str, amount: u64) -> String {
    let pluralize =
        |count: String, noun: &str| if count == "1" { format!("1 {noun}") } else { format!("{count} {noun}s") };
    match what {
        "cpu_millis" => pluralize(trim_trailing_zeros(format!("{}.{:03}", amount / 1_000, amount % 1_000)), "core"),
        "memory_mb" => size_text(amount),
        "storage_mb" => format!("{} of disk", size_text(amount)),
        "gpu" => pluralize(amount.to_string(), "GPU"),
        _ => pluralize(amount.to_string(), "slot"),
    }
}

/// Formats a size, such as `512 MiB` or `1.5 GiB`.
pub fn size_text(mib: u64) -> String {
    if mib < 1_024 { format!("{mib} MiB") } else { format!("{} GiB", trim_trailing_zeros(tenths(mib, 1_024))) }
}

/// Formats `amount / unit`, rounded to one decimal place.
pub(crate) fn tenths(amount: u64, unit: u64) -> String {
    let tenths = amount.saturating_mul(10).saturating_add(unit / 2) / unit;
    format!("{}.{}", tenths / 10, tenths % 10)
}

/// Strips trailing zeros from a number, which must have a decimal point.
fn trim_trailing_zeros(mut number: String) -> String {
    number.truncate(number.trim_end_matches('0').trim_end_matches('.').len());
    number
}
