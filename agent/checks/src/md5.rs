//! MD5 (RFC 1321), which keepalived users rely on to identify the page that a server should return.
//! It is not used for security.

/// Rotation amounts for the four steps of each round.
const ROTATIONS: [[u32; 4]; 4] = [
    [7, 12, 17, 22],
    [5, 9, 14, 20],
    [4, 11, 16, 23],
    [6, 10, 15, 21],
];

/// An incremental MD5 hasher.
pub(crate) struct Md5 {
    state: [u32; 4],
    /// Data that does not fill a block yet.
    rest: Vec<u8>,
    length: u64,
    /// The constants for the 64 steps, each 2^32 times the absolute sine of the step number.
    sines: [u32; 64],
}

impl Md5 {
    pub(crate) fn new() -> Self {
        let mut sines = [0; 64];
        for (sine, step) in sines.iter_mut().zip(1u8..) {
            *sine = (f64::from(step).sin().abs() * 4_294_967_296.0) as u32;
        }
        let state = [0x6745_2301, 0xefcd_ab89, 0x98ba_dcfe, 0x1032_5476];
        Md5 {
            state,
            rest: Vec::new(),
            length: 0,
            sines,
        }
    }

    pub(crate) fn add(&mut self, data: &[u8]) {
        self.length = self.length.wrapping_add(data.len() as u64);
        self.rest.extend_from_slice(data);
        let rest = std::mem::take(&mut self.rest);
        let (blocks, rest) = rest.as_chunks::<64>();
        blocks.iter().for_each(|block| self.block(block));
        self.rest = rest.to_vec();
    }

    fn block(&mut self, block: &[u8; 64]) {
        let mut words = [0; 16];
        for (word, bytes) in words.iter_mut().zip(block.as_chunks::<4>().0) {
            *word = u32::from_le_bytes(*bytes);
        }
        let [mut a, mut b, mut c, mut d] = self.state;
        for step in 0..64 {
            let round = step / 16;
            let (mixed, word) = match round {
                0 => (b & c | !b & d, step),
                1 => (d & b | !d & c, 5 * step + 1),
                2 => (b ^ c ^ d, 3 * step + 5),
                _ => (c ^ (b | !d), 7 * step),
            };
            let sum = a
                .wrapping_add(mixed)
                .wrapping_add(self.sines[step])
                .wrapping_add(words[word % 16]);
            let turned = sum.rotate_left(ROTATIONS[round][step % 4]);
            (a, b, c, d) = (d, b.wrapping_add(turned), b, c);
        }
        for (state, new) in self.state.iter_mut().zip([a, b, c, d]) {
            *state = state.wrapping_add(new);
        }
    }

    pub(crate) fn finish(mut self) -> [u8; 16] {
        let bits = self.length.wrapping_mul(8);
        let zeros = (119 - self.length as usize % 64) % 64;
        self.add(&[&[0x80][..], &vec![0; zeros], &bits.to_le_bytes()].concat());
        let mut digest = [0; 16];
        for (bytes, word) in digest.chunks_mut(4).zip(self.state) {
            bytes.copy_from_slice(&word.to_le_bytes());
        }
        digest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the test vectors from RFC 1321, appendix A.5, with several chunk sizes.
    #[test]
    fn matches_rfc_test_vectors() {
        let digits = "1234567890".repeat(8);
        for (text, digest) in [
            ("", "d41d8cd98f00b204e9800998ecf8427e"),
            ("abc", "900150983cd24fb0d6963f7d28e17f72"),
            (
                "abcdefghijklmnopqrstuvwxyz",
                "c3fcd3d76192e4007dfb496cca67e13b",
            ),
            (digits.as_str(), "57edf4a22be3c955ac49da2e2107b67a"),
        ] {
            for size in [1, 7, 64, 100] {
                let mut md5 = Md5::new();
                text.as_bytes()
                    .chunks(size)
                    .for_each(|piece| md5.add(piece));
                let found: String = md5
                    .finish()
                    .iter()
                    .map(|byte| format!("{byte:02x}"))
                    .collect();
                assert_eq!(found, digest, "{text:?} by {size}");
            }
        }
    }
}
