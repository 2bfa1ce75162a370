//! Reads the version of a zone from the response to an SOA check.

use hickory_proto::op::Message;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use onemac_config::{CheckKind, Rcode};

/// One version of a zone, as its SOA record shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ZoneVersion {
    /// The serial number.
    pub serial: u32,
    /// A digest of the record and its signatures. Servers that sign a zone independently may reach
    /// the same serial, but not the same digest. Hosts compare it, so it must not change.
    pub digest: u32,
}

/// Returns the zone whose version a check reads, in lower case and without the final dot.
#[must_use]
pub fn checked_zone(kind: &CheckKind) -> Option<String> {
    let CheckKind::Dns {
        query,
        random_label: false,
        record: onemac_config::RecordType::Soa,
        rcode,
        answer: None,
    } = kind
    else {
        return None;
    };

    let name = match query.trim_end_matches('.') {
        "" => ".",
        name => name,
    };
    let expects_zone = rcode.contains(&Rcode::NoError);
    expects_zone.then(|| name.to_ascii_lowercase())
}

/// Returns the version of `zone` in an authoritative response. A resolver's copy is ignored,
/// because it may be as old as its TTL allows.
pub(crate) fn version(response: &Message, zone: &Name) -> Option<ZoneVersion> {
    // A truncated response may lack signatures.
    if !response.metadata.authoritative || response.metadata.truncation {
        return None;
    }

    let answers = response.answers.iter();
    let records: Vec<&Record> = answers.filter(|record| record.name == *zone).collect();
    let serial = records.iter().find_map(|record| match &record.data {
        RData::SOA(soa) => Some(soa.serial),
        _ => None,
    })?;

    Some(ZoneVersion {
        serial,
        digest: digest(&records),
    })
}

/// Servers differ in the order of records, and in whether they keep the case of names.
fn digest(records: &[&Record]) -> u32 {
    let mut lines: Vec<String> = records
        .iter()
        .filter(|record| matches!(record.record_type(), RecordType::SOA | RecordType::RRSIG))
        .map(|record| record.data.to_string().to_ascii_lowercase())
        .collect();
    lines.sort();

    let [a, b, c, d, ..] = md5::compute(lines.join("\n")).0;
    u32::from_be_bytes([a, b, c, d])
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::OpCode;
    use hickory_proto::rr::rdata::{NULL, SOA};

    use super::*;

    fn name(text: &str) -> Name {
        Name::from_ascii(text).unwrap()
    }

    fn response(primary: &str, signatures: &[&[u8]]) -> Message {
        let soa = SOA::new(name(primary), name("root.example.org."), 7, 1, 2, 3, 4);
        let signatures = signatures.iter().map(|bytes| RData::Unknown {
            code: RecordType::RRSIG,
            rdata: NULL::with(bytes.to_vec()),
        });

        let mut response = Message::response(1, OpCode::Query);
        response.metadata.authoritative = true;
        for data in signatures.chain([RData::SOA(soa)]) {
            response.add_answer(Record::from_rdata(name("Example.org."), 60, data));
        }
        response
    }

    fn read(response: &Message) -> Option<ZoneVersion> {
        version(response, &name("example.org."))
    }

    #[test]
    fn digest_is_the_same_in_every_release() {
        let expected = ZoneVersion {
            serial: 7,
            digest: 0xe3a7_dbca,
        };
        assert_eq!(read(&response("ns.", &[b"one"])), Some(expected));
    }

    #[test]
    fn order_and_case_do_not_matter() {
        assert_eq!(
            read(&response("ns.", &[b"one", b"two"])),
            read(&response("NS.", &[b"two", b"one"]))
        );
    }

    #[test]
    fn another_signature_or_primary_is_another_version() {
        let original = read(&response("ns.", &[b"one"]));

        assert_ne!(read(&response("ns.", &[b"two"])), original);
        assert_ne!(read(&response("ns2.", &[b"one"])), original);
    }

    #[test]
    fn cached_truncated_and_unrelated_records_are_ignored() {
        let mut cached = response("ns.", &[]);
        cached.metadata.authoritative = false;
        assert_eq!(read(&cached), None);

        let mut truncated = response("ns.", &[]);
        truncated.metadata.truncation = true;
        assert_eq!(read(&truncated), None);

        assert_eq!(version(&response("ns.", &[]), &name("alias.org.")), None);
    }

    #[test]
    fn only_an_soa_check_reads_a_zone() {
        let zone = |query: &str, record| {
            checked_zone(&CheckKind::Dns {
                query: query.into(),
                random_label: false,
                record,
                rcode: vec![Rcode::NoError],
                answer: None,
            })
        };

        let soa = onemac_config::RecordType::Soa;
        assert_eq!(zone("Example.org.", soa).unwrap(), "example.org");
        assert_eq!(zone(".", soa).unwrap(), ".");
        assert_eq!(zone("example.org", onemac_config::RecordType::A), None);
    }
}
