//! Parses the addresses and address ranges of a virtual_server_group.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Maximum number of addresses in a range. This is far more than a config allows, but still few
/// enough to enumerate.
const MAX_RANGE_LEN: u128 = 4096;

/// Expands a single address or a range such as `192.0.2.1-10`, `192.0.2.250-192.0.3.5` or
/// `192.0.2.8/29`. IPv6 supports the same forms.
pub(super) fn addresses(text: &str) -> Result<Vec<IpAddr>, String> {
    if let Ok(address) = text.parse() {
        return Ok(vec![address]);
    }

    let (first, last) = if let Some((first, end)) = text.split_once('-') {
        let first: IpAddr = first.parse().map_err(|_| invalid_range(text))?;
        let last = range_end(first, end).ok_or_else(|| invalid_range(text))?;
        (first, last)
    } else {
        subnet_bounds(text)?
    };
    if first.is_ipv4() != last.is_ipv4() || last < first {
        return Err(invalid_range(text));
    }

    let count = bits(last) - bits(first);
    if count >= MAX_RANGE_LEN {
        return Err(format!(
            "`{text}` is a range of more than {MAX_RANGE_LEN} addresses"
        ));
    }

    Ok((0..=count)
        .map(|n| address_from_bits(first, bits(first) + n))
        .collect())
}

fn invalid_range(text: &str) -> String {
    format!("`{text}` is not an IP address or a range such as 192.0.2.1-10 or 192.0.2.8/29")
}

/// Returns the first and last address of a range in CIDR notation.
fn subnet_bounds(text: &str) -> Result<(IpAddr, IpAddr), String> {
    let (first, length) = text.split_once('/').ok_or_else(|| invalid_range(text))?;
    let first: IpAddr = first.parse().map_err(|_| invalid_range(text))?;
    let length: u32 = length.parse().map_err(|_| invalid_range(text))?;
    let max_length = if first.is_ipv4() { 32 } else { 128 };
    if !(1..=max_length).contains(&length) {
        return Err(invalid_range(text));
    }

    let host_mask = (1_u128 << (max_length - length)) - 1;
    if bits(first) & host_mask != 0 {
        return Err(format!(
            "`{text}`: a range in CIDR notation must start at its network address"
        ));
    }
    Ok((first, address_from_bits(first, bits(first) | host_mask)))
}

/// Parses the end of a range, which is either a full address or only its last component.
fn range_end(first: IpAddr, end: &str) -> Option<IpAddr> {
    if let Ok(last) = end.parse() {
        return Some(last);
    }

    let last = match first {
        IpAddr::V4(_) => bits(first) & !0xff | u128::from(end.parse::<u8>().ok()?),
        IpAddr::V6(_) => bits(first) & !0xffff | u128::from(u16::from_str_radix(end, 16).ok()?),
    };
    Some(address_from_bits(first, last))
}

fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

fn address_from_bits(like: IpAddr, bits: u128) -> IpAddr {
    match (like, u32::try_from(bits)) {
        (IpAddr::V4(_), Ok(bits)) => Ipv4Addr::from_bits(bits).into(),
        _ => Ipv6Addr::from_bits(bits).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expands_all_range_formats() {
        for (text, count, last) in [
            ("192.0.2.7", 1, "192.0.2.7"),
            ("192.0.2.9-11", 3, "192.0.2.11"),
            ("192.0.2.250-192.0.3.5", 12, "192.0.3.5"),
            ("192.0.2.8/29", 8, "192.0.2.15"),
            ("2001:db8::e-10", 3, "2001:db8::10"),
            ("2001:db8::10/126", 4, "2001:db8::13"),
        ] {
            let all = addresses(text).unwrap();
            assert_eq!(
                (all.len(), all[all.len() - 1].to_string().as_str()),
                (count, last),
                "{text}"
            );
        }
        for wrong in [
            "",
            "x",
            "192.0.2.300-4",
            "192.0.2.9-8",
            "192.0.2.1/29",
            "192.0.2.0/0",
            "10.0.0.0/8",
            "192.0.2.1-::2",
            "::/0",
        ] {
            assert!(addresses(wrong).is_err(), "{wrong}");
        }
    }
}
