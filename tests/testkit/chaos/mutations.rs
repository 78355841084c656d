//! Corrupts a stopped node's files, as failing disks, operator mistakes and old backups do.

use std::fs;
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use anyhow::Context;

use crate::rng::Rng;

/// Log segments are zeros after their tail, so most changes go to this first part.
const USED_BYTES: u64 = 256 << 10;
const BLOCK_BYTES: u64 = 4_096;
/// The directory for older copies of files, beside the data directory.
const COPIES: &str = "older";

/// Makes a random change to the data directory of a stopped node, and returns its description. Some bytes always differ.
pub fn mutate(data: &Path, seed: u64) -> anyhow::Result<String> {
    let mut rng = Rng::new(seed);
    let copies = data.with_file_name(COPIES);
    let files = files(data)?;
    anyhow::ensure!(!files.is_empty(), "there is nothing in {}", data.display());
    let before = content(data)?;
    let description = loop {
        let description = change(data, &copies, &files, &mut rng)?;
        // A zeroed block may already have been zeros, and an older copy may be identical.
        if content(data)? != before {
            break description;
        }
    };
    // Keep copies for a later rollback, unless older ones exist.
    if !copies.exists() {
        for file in &files {
            let copy = copies.join(file.strip_prefix(data)?);
            fs::create_dir_all(copy.parent().context("it has a parent")?)?;
            if file.exists() {
                fs::copy(file, copy)?;
            }
        }
    }
    Ok(description)
}

/// All files, with the hashes of their bytes.
fn content(data: &Path) -> anyhow::Result<Vec<(PathBuf, blake3::Hash)>> {
    let hash = |file: PathBuf| anyhow::Ok((file.clone(), blake3::hash(&fs::read(file)?)));
    files(data)?.into_iter().map(hash).collect()
}

fn change(data: &Path, copies: &Path, files: &[PathBuf], rng: &mut Rng) -> anyhow::Result<String> {
    // Choose the kind of file first, because some kinds have many files. Prefer the log and the snapshots.
    let mut kinds: Vec<&str> = files.iter().map(|file| kind(data, file)).collect();
    kinds.dedup();
    let weight = |kind: &&str| if matches!(*kind, "log" | "snapshots") { 4 } else { 1 };
    let kinds: Vec<&str> = kinds.into_iter().flat_map(|kind| std::iter::repeat_n(kind, weight(&kind))).collect();
    let chosen = kinds[rng.below(kinds.len() as u64) as usize];
    let of_kind: Vec<&PathBuf> = files.iter().filter(|file| kind(data, file) == chosen).collect();
    let file = of_kind[rng.below(of_kind.len() as u64) as usize];
    let name = file.strip_prefix(data)?.display().to_string();
    let size = fs::metadata(file)?.len();
    let reach = if chosen == "log" && rng.below(4) > 0 { size.min(USED_BYTES) } else { size };
    let at = rng.below(reach);
    Ok(match rng.below(8) {
        0 | 1 => {
            let bit = rng.below(8);
            rewrite(file, at, 1, |bytes| bytes.iter_mut().for_each(|byte| *byte ^= 1 << bit))?;
            format!("bit {bit} of byte {at} of {name} is flipped")
        }
        2 => {
            fs::File::options().write(true).open(file)?.set_len(at)?;
            format!("{name} is cut off at byte {at} of {size}")
        }
        3 => {
            let block = at / BLOCK_BYTES * BLOCK_BYTES;
            rewrite(file, block, BLOCK_BYTES, |bytes| bytes.fill(0))?;
            format!("the block at byte {block} of {name} is zeroed")
        }
        4 if of_kind.len() > 1 => {
            let other = of_kind[rng.below(of_kind.len() as u64) as usize];
            let between = file.with_extension("swapped");
            fs::rename(file, &between)?;
            if other != file {
                fs::rename(other, file)?;
            }
            fs::rename(between, other)?;
            format!("{name} and {} are swapped", other.strip_prefix(data)?.display())
        }
        5 => {
            fs::remove_file(file)?;
            format!("{name} is gone")
        }
        6 => {
            let garbage: Vec<u8> = (0..1 + rng.below(BLOCK_BYTES)).map(|_| rng.below(256) as u8).collect();
            fs::File::options().append(true).open(file)?.write_all(&garbage)?;
            format!("{} bytes of garbage follow {name}", garbage.len())
        }
        _ => {
            let older = copies.join(&name);
            if older.exists() {
                fs::copy(older, file)?;
                format!("{name} is an older copy")
            } else {
                rewrite(file, at, 16, |bytes| bytes.iter_mut().for_each(|byte| *byte = rng.below(256) as u8))?;
                format!("16 bytes at {at} of {name} are overwritten")
            }
        }
    })
}

/// Changes at most `length` bytes at `at`, and no byte after the end.
fn rewrite(file: &Path, at: u64, length: u64, change: impl FnOnce(&mut [u8])) -> anyhow::Result<()> {
    let mut file = fs::File::options().read(true).write(true).open(file)?;
    file.seek(SeekFrom::Start(at))?;
    let mut bytes = Vec::new();
    Read::by_ref(&mut file).take(length).read_to_end(&mut bytes)?;
    change(&mut bytes);
    file.seek(SeekFrom::Start(at))?;
    Ok(file.write_all(&bytes)?)
}

/// A file's kind: its subdirectory, or else its own name.
fn kind<'a>(data: &Path, file: &'a Path) -> &'a str {
    let inner = file.strip_prefix(data).unwrap_or(file);
    inner.components().next().and_then(|first| first.as_os_str().to_str()).unwrap_or_default()
}

/// All files under `dir` except the lock, sorted by name.
fn files(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(files(&path)?);
        } else if !path.ends_with("lock") {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_seed_changes_something_and_all_mutations_occur() {
        let mut seen = Vec::new();
        for seed in 0..300u64 {
            let dir = tempfile::tempdir().unwrap();
            let data = dir.path().join("data");
            for (file, byte) in [("identity", 1), ("log/1.wal", 2), ("log/2.wal", 3), ("snapshots/1.snap", 4)] {
                let file = data.join(file);
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(file, vec![byte; 9_000]).unwrap();
            }
            // The first change has no older copy, and the second none that differs.
            for seed in [seed, seed.wrapping_mul(7), seed.wrapping_mul(13)] {
                let before = content(&data).unwrap();
                let description = mutate(&data, seed).unwrap();
                assert_ne!(content(&data).unwrap(), before, "seed {seed}: {description}");
                seen.push(description);
            }
        }
        let count = |kind: &str| seen.iter().filter(|description| description.contains(kind)).count();
        assert!(count("log/") > seen.len() / 4 && count("snapshots/") > seen.len() / 4, "{seen:#?}");
        for mutation in ["flipped", "cut off", "zeroed", "swapped", "gone", "garbage", "older", "overwritten"] {
            assert!(seen.iter().any(|description| description.contains(mutation)), "{mutation}");
        }
    }
}
