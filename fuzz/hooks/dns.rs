//! Entry point for fuzzing the DNS health check. Compiled into `onemac-checks` with `--cfg fuzzing`
//! only.

use onemac_config::{Rcode, RecordType};

use super::{DnsQuery, Expected, Signatures};

/// Evaluates `data` as the reply to a query.
pub fn reply(data: &[u8]) {
    let Some(id) = data.first_chunk() else { return };
    for record in [RecordType::A, RecordType::Txt] {
        let mut query =
            DnsQuery::new("example.org", record, Signatures::NotWanted).expect("the name is valid");
        // The query's ID is random, so a fuzzer would almost never match it.
        query.id = u16::from_be_bytes(*id);
        if let Some(reply) = query.parse_response(data) {
            let _ = query.validate(
                &reply,
                Expected {
                    rcode: &[Rcode::NoError],
                    answer: Some("served"),
                },
            );
        }
    }
}
