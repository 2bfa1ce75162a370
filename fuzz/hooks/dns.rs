//! Entry point for fuzzing the DNS health check. Compiled into `onemac-checks` with `--cfg fuzzing` only.

use onemac_config::{Rcode, RecordType};

use super::{Question, Wanted};

/// Evaluates `data` as the reply to a query.
pub fn reply(data: &[u8]) {
    let Some(id) = data.first_chunk() else { return };
    for record in [RecordType::A, RecordType::Txt] {
        let mut question = Question::new("example.org", record).expect("the name is valid");
        // The query's ID is random, so a fuzzer would almost never match it.
        question.id = u16::from_be_bytes(*id);
        if let Some(reply) = question.answered_by(data) {
            let _ = question.judge(&reply, Wanted { rcode: Rcode::NoError, answer: Some("served") });
        }
    }
}
