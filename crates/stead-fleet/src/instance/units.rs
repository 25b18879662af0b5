//! Parses the values of `limits.*` and `size` settings.
//!
//! The syntax follows the "Units" section of the Incus and LXD documentation on instance options.

const MIB: u64 = 1 << 20;

/// Unit suffixes and their sizes in bytes. The engines read `MB` as 10^6 and `MiB` as 2^20.
const SUFFIXES: [(&str, u64); 18] = [
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
    ("TiB", 1 << 40),
    ("PiB", 1 << 50),
    ("EiB", 1 << 60),
    ("kB", 1_000),
    ("KB", 1_000),
    ("MB", 1_000_000),
    ("GB", 1_000_000_000),
    ("TB", 1_000_000_000_000),
    ("PB", 1_000_000_000_000_000),
    ("EB", 1_000_000_000_000_000_000),
    ("bytes", 1),
    ("byte", 1),
    ("k", 1_000),
    ("B", 1),
    ("", 1),
];

/// Parses a size such as `2GiB`, `512MB` or `1073741824` into bytes.
pub fn bytes(text: &str) -> Option<u64> {
    let text = text.trim();
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let (number, suffix) = text.split_at(digits);
    let number: u64 = number.parse().ok()?;
    let unit = SUFFIXES.iter().find(|(s, _)| *s == suffix.trim())?.1;
    number.checked_mul(unit)
}

/// Parses a size into MiB, rounding up so that a limit is never underestimated.
pub fn mib(text: &str) -> Option<u64> {
    bytes(text).map(|b| b.div_ceil(MIB))
}

/// Parses `limits.memory` into MiB. The value may be a percentage of the member's memory (`50%`).
pub fn memory_mib(text: &str, member_mib: u64) -> Option<u64> {
    match percent(text) {
        Some(share) => {
            Some((u128::from(member_mib) * u128::from(share) / 100).try_into().unwrap_or(u64::MAX))
        }
        None => mib(text),
    }
}

fn percent(text: &str) -> Option<u64> {
    text.trim().strip_suffix('%')?.trim().parse().ok()
}

/// Parses `limits.cpu` into millicores. The value is a CPU count (`4`) or a CPU set (`0-3,7`).
pub fn cpu_milli(text: &str) -> Option<u64> {
    let text = text.trim();
    if let Ok(count) = text.parse::<u64>() {
        return count.checked_mul(1000);
    }
    let mut threads: u64 = 0;
    for part in text.split(',') {
        let count = match part.trim().split_once('-') {
            Some((first, last)) => {
                let (first, last): (u64, u64) = (first.trim().parse().ok()?, last.trim().parse().ok()?);
                last.checked_sub(first)?.checked_add(1)?
            }
            None => part.trim().parse::<u64>().ok().map(|_| 1)?,
        };
        threads = threads.checked_add(count)?;
    }
    threads.checked_mul(1000)
}

/// Parses `limits.cpu.allowance` into millicores. The value is a quota per period (`25ms/100ms`) or a percentage
/// (`50%`) of `threads_milli`, which defaults to one CPU.
pub fn allowance_milli(text: &str, threads_milli: Option<u64>) -> Option<u64> {
    if let Some(share) = percent(text) {
        return threads_milli.unwrap_or(1000).checked_mul(share)?.checked_div(100);
    }
    let (time, period) = text.split_once('/')?;
    let ms = |t: &str| t.trim().strip_suffix("ms")?.trim().parse::<u64>().ok();
    let (time, period) = (ms(time)?, ms(period)?);
    time.checked_mul(1000)?.checked_div(period)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn parses_units_like_the_engines() {
        assert_eq!((bytes("2GiB"), bytes("2GB")), (Some(2 << 30), Some(2_000_000_000)));
        assert_eq!((bytes("1024"), bytes("10 MiB"), bytes("5kB")), (Some(1024), Some(10 << 20), Some(5000)));
        assert_eq!((bytes("GiB"), bytes("-1"), bytes("1XB"), bytes("")), (None, None, None, None));
        assert_eq!(mib("1"), Some(1));
        assert_eq!((memory_mib("50%", 4096), memory_mib("512MiB", 4096)), (Some(2048), Some(512)));
        assert_eq!(
            ["4", "0-3", "1,3,5", "0-1,7", "3-1", "x"].map(cpu_milli),
            [Some(4000), Some(4000), Some(3000), Some(3000), None, None]
        );
        let of_two_threads = |text| allowance_milli(text, Some(2000));
        assert_eq!(
            ["25ms/100ms", "50%", "1ms/0ms", "x"].map(of_two_threads),
            [Some(250), Some(1000), None, None]
        );
        assert_eq!(allowance_milli("50%", None), Some(500));
    }

    proptest! {
        #[test]
        fn parsers_never_panic(text in "\\PC{0,24}", member: u64) {
            let _ = (bytes(&text), memory_mib(&text, member), cpu_milli(&text), allowance_milli(&text, Some(member)));
        }
    }
}
