//! Reference implementations of the example wasm programs in `examples/guests`. Each function
//! returns the exact output of its program, so that demos and tests can check an evaluation.

use std::collections::BTreeMap;

use crate::compact::SortCompact;

/// `wordfreq N`: the most frequent runs of ASCII letters, lower-cased, as `count word` lines; ties
/// in order of the words.
#[must_use]
pub(crate) fn wordfreq(text: &[u8], top_n: usize) -> Vec<u8> {
    let mut counts: BTreeMap<Vec<u8>, u64> = BTreeMap::new();
    for word in text.split(|byte| !byte.is_ascii_alphabetic()).filter(|word| !word.is_empty()) {
        *counts.entry(word.to_ascii_lowercase()).or_default() += 1;
    }
    let mut counts: Vec<_> = counts.into_iter().collect();
    // The sort is stable, so words with equal counts stay in order.
    counts.sort_compact_by_key(|(_, count)| std::cmp::Reverse(*count));
    let line =
        |(word, count): &(Vec<u8>, u64)| [format!("{count} ").as_bytes(), word, b"\n"].concat();
    counts.iter().take(top_n).flat_map(line).collect()
}

/// `crc32c PATH...`: the checksum, length and path of each file, one file per line.
#[must_use]
pub(crate) fn crc32c(files: &[(&str, &[u8])]) -> Vec<u8> {
    let line = |(path, bytes): &(&str, &[u8])| {
        format!("{:08x}  {}  {path}\n", ::crc32c::crc32c(bytes), bytes.len())
    };
    files.iter().map(line).collect::<String>().into_bytes()
}

/// `mandelbrot WIDTH HEIGHT MAX_ITER`: a binary PGM, in integer arithmetic with 28 fractional bits.
#[must_use]
pub(crate) fn mandelbrot(width: u32, height: u32, max_iter: u32) -> Vec<u8> {
    const ONE: i64 = 1 << 28;
    let (width, height, limit) = (i64::from(width), i64::from(height), i64::from(max_iter));
    let mut image = format!("P5\n{width} {height}\n255\n").into_bytes();
    // The image spans -2.2 to 1.0 on the real axis and -1.2 to 1.2 on the imaginary axis.
    for row in 0..height {
        let c_im = -(ONE * 6 / 5) + ONE * 12 / 5 * row / height;
        for column in 0..width {
            let c_re = -(ONE * 11 / 5) + ONE * 16 / 5 * column / width;
            let (mut re, mut im, mut re_squared, mut im_squared, mut iterations) =
                (0_i64, 0_i64, 0_i64, 0_i64, 0_i64);
            while iterations < limit && re_squared + im_squared <= 4 * ONE {
                // z = z * z + c. Shifting by 27 instead of 28 doubles the product.
                im = ((re * im) >> 27) + c_im;
                re = re_squared - im_squared + c_re;
                re_squared = (re * re) >> 28;
                im_squared = (im * im) >> 28;
                iterations += 1;
            }
            let shade = if iterations == limit { 0 } else { 255 - iterations * 255 / limit };
            image.push(u8::try_from(shade).unwrap_or(0));
        }
    }
    image
}

/// `queens(n)`: the number of solutions for n queens, as one line.
#[must_use]
pub(crate) fn queens(n: u32) -> Vec<u8> {
    /// Places one queen per row by backtracking. The last three masks mark the squares of the
    /// current row that earlier queens attack.
    fn count_solutions(
        all_columns: u32,
        columns: u32,
        left_diagonals: u32,
        right_diagonals: u32,
    ) -> u64 {
        if columns == all_columns {
            return 1;
        }
        let mut free = all_columns & !(columns | left_diagonals | right_diagonals);
        let mut count = 0;
        while free != 0 {
            let bit = free.isolate_lowest_one();
            free ^= bit;
            count += count_solutions(
                all_columns,
                columns | bit,
                (left_diagonals | bit) << 1,
                (right_diagonals | bit) >> 1,
            );
        }
        count
    }
    format!("{}\n", count_solutions((1 << n) - 1, 0, 0, 0)).into_bytes()
}
