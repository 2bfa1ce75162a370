//! Everything that the tester allows although it falls short of the promises. Each exception
//! quotes the manual, and a test fails if the manual no longer says so.

mod clients;
mod hosts;
mod unsupported;

pub use self::clients::ClientHarm;
pub use self::hosts::HostHarm;
pub use self::unsupported::UNSUPPORTED;

pub struct Exception<Test> {
    pub name: &'static str,
    /// A path below `docs`.
    pub page: &'static str,
    pub sentence: &'static str,
    pub applies: Test,
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    fn undocumented<Test>(exceptions: &[Exception<Test>]) -> Vec<String> {
        let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs");
        let is_missing = |exception: &&Exception<Test>| {
            let page = fs::read_to_string(docs.join(exception.page)).unwrap_or_default();
            let words: Vec<_> = page.split_whitespace().collect();
            !words.join(" ").contains(exception.sentence)
        };

        let missing = exceptions.iter().filter(is_missing);
        missing
            .map(|exception| format!("{}: {}", exception.page, exception.sentence))
            .collect()
    }

    #[test]
    fn every_exception_quotes_the_manual() {
        let missing = [
            undocumented(clients::EXCEPTIONS),
            undocumented(hosts::EXCEPTIONS),
            undocumented(UNSUPPORTED),
        ]
        .concat();
        assert!(
            missing.is_empty(),
            "the manual no longer says: {missing:#?}"
        );
    }
}
