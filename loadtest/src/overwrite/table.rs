//! The figures of a run as text.

use super::{OverwriteReport, OverwriteWindow, PhaseTotal};

/// The names of the columns of `line`.
pub(super) const HEAD: &str = "   end keys put/s   p50 ms   p99 ms   max ms   gets/s   p99 ms refused failed wrong   CPU µs \
                               written MiB/s read MiB/s heap MiB   kv MiB disk MiB  dropped passes  compacted";

pub(super) const MIB: f64 = 1_048_576.0;

/// The name of a figure, its decimal places, and its value if the phase has it.
type TableFigure = (&'static str, usize, fn(&PhaseTotal) -> Option<f64>);

const FIGURES: [TableFigure; 21] = [
    ("seconds", 1, |it| Some(it.whole.seconds)),
    ("keys put a second", 0, |it| of_puts(it, it.whole.rate(it.whole.keys_put))),
    ("p99 of puts, ms", 1, |it| of_puts(it, it.whole.puts.p99_us / 1e3)),
    ("longest put, ms", 1, |it| of_puts(it, it.whole.puts.max_us / 1e3)),
    ("gets a second", 0, |it| of_gets(it, it.whole.rate(it.whole.gets.count))),
    ("p99 of gets, ms", 1, |it| of_gets(it, it.whole.gets.p99_us / 1e3)),
    ("longest get, ms", 1, |it| of_gets(it, it.whole.gets.max_us / 1e3)),
    ("longest bare sync, ms", 1, |it| it.max_sync_ms),
    ("refused", 0, |it| Some(it.whole.refused as f64)),
    ("failed", 0, |it| Some(it.whole.failed as f64)),
    ("wrong values", 0, |it| of_gets(it, it.whole.wrong as f64)),
    ("CANNOT KEEP UP: not sent", 0, |it| (it.whole.unsent > 0).then_some(it.whole.unsent as f64)),
    ("CPU for a key put or read, µs", 1, |it| it.cpu_us_each),
    ("bytes read from disk for one", 0, |it| it.read_bytes_each),
    ("written for a byte put, a server", 1, |it| it.written_per_byte),
    ("largest heap, MiB", 0, |it| Some(it.whole.heap_bytes as f64 / MIB)),
    ("resident at the end, MiB", 0, |it| Some(it.whole.resident_bytes as f64 / MIB)),
    ("with the kernel's cache, MiB", 0, |it| it.whole.memory_bytes.map(|bytes| bytes as f64 / MIB)),
    ("disk of all servers, MiB", 0, |it| Some(it.whole.disk_bytes as f64 / MIB)),
    ("servers' CPU, % of a core", 0, |it| Some(100.0 * it.whole.cpu_seconds / it.whole.seconds)),
    ("client's CPU, % of a core", 0, |it| Some(100.0 * it.whole.client_cpu_seconds / it.whole.seconds)),
];

/// A window, with its errors below it.
pub(super) fn line(window: &OverwriteWindow) -> String {
    let OverwriteWindow { end_seconds, puts, gets, refused, failed, wrong, rows_dropped, passes, compacted, .. } =
        window;
    let [p50, p99, max, get_p99] = [puts.p50_us, puts.p99_us, puts.max_us, gets.p99_us].map(|micros| micros / 1e3);
    let [put_rate, get_rate] = [window.keys_put, gets.count].map(|count| window.rate(count));
    let [written, read] = [window.written_bytes, window.read_bytes].map(|bytes| window.rate(bytes) / MIB);
    let [heap, kv, disk] = [window.heap_bytes, window.kv_bytes, window.disk_bytes].map(|bytes| bytes as f64 / MIB);
    let cpu = window.each(window.cpu_seconds * 1e6).unwrap_or(0.0);
    let errors: String = window.errors.iter().map(|(text, count)| format!("\n       {count} times: {text}")).collect();
    format!(
        "{end_seconds:>5.0}s {put_rate:>10.0} {p50:>8.2} {p99:>8.2} {max:>8.1} {get_rate:>8.0} {get_p99:>8.2} \
         {refused:>7} {failed:>6} {wrong:>5} {cpu:>8.1} {written:>13.1} {read:>10.1} {heap:>8.0} {kv:>8.1} {disk:>8.1} \
         {rows_dropped:>8} {passes:>6} {compacted:>10}{errors}"
    )
}

/// A phase, with the threads that took a hundredth of its CPU time.
pub(super) fn total(total: &PhaseTotal) -> String {
    let mut threads: Vec<_> =
        total.thread_seconds.iter().filter(|(_, seconds)| **seconds > total.whole.cpu_seconds / 100.0).collect();
    threads.sort_by(|a, b| b.1.total_cmp(a.1));
    let threads: Vec<_> = threads.iter().map(|(name, seconds)| format!("{name} {seconds:.1}")).collect();
    format!("{}  CPU seconds of threads: {}", rows(&[Some(total)]), threads.join(", "))
}

/// Whether clients of one program noticed that history was deleted, and whether its directories grew.
pub fn history(report: &OverwriteReport) -> String {
    let mut out = String::new();
    for (what, puts) in [("while history was dropped", &report.while_dropping), ("otherwise", &report.otherwise)] {
        let [p50, p99, p999, max] = [puts.p50_us, puts.p99_us, puts.p999_us, puts.max_us].map(|micros| micros / 1e3);
        out += &format!(
            "{what:<28} {:>8} puts   p50 {p50:>7.2}   p99 {p99:>7.2}   p99.9 {p999:>7.2}   max {max:>7.2} ms\n",
            puts.count
        );
    }
    let [dropping, otherwise] = <[f64; 2]>::from(report.p99_medians_us).map(|micros| micros / 1e3);
    let [early, late] = <[u64; 2]>::from(report.kv_bytes_max).map(|bytes| bytes as f64 / MIB);
    format!(
        "{out}median p99 of a window: {dropping:.2} ms while history was dropped, {otherwise:.2} ms otherwise\n\
         most in the kv folders: {early:.1} MiB in the second quarter, {late:.1} MiB in the last"
    )
}

/// Each phase with a column for each program.
pub fn side_by_side(reports: &[OverwriteReport]) -> String {
    let mut out = "Columns, and in brackets their multiples of the first:\n".to_owned();
    for OverwriteReport { program, version, keys, .. } in reports {
        out += &format!("  {program} ({version}), {keys} keys\n");
    }
    let columns: Vec<_> = reports.iter().map(places).collect();
    for place in 0..columns.iter().map(Vec::len).max().unwrap_or(0) {
        let totals: Vec<_> = columns.iter().map(|column| column.get(place).copied().flatten()).collect();
        if let Some(total) = totals.iter().flatten().next() {
            out += &format!("{}\n{}", total.name, rows(&totals));
        }
    }
    out
}

/// A program's load, if it had one, and its phases.
fn places(report: &OverwriteReport) -> Vec<Option<&PhaseTotal>> {
    let no_load = report.load_windows.is_empty().then_some(None);
    no_load.into_iter().chain(report.phases.iter().map(Some)).collect()
}

fn rows(totals: &[Option<&PhaseTotal>]) -> String {
    let mut out = String::new();
    for (name, places, figure) in FIGURES {
        let values: Vec<_> = totals.iter().map(|total| total.and_then(figure)).collect();
        let cell = |(column, value): (usize, &Option<f64>)| {
            let ratio = value.zip(values[0]).filter(|(_, first)| column > 0 && *first > 0.0);
            let ratio = ratio.map(|(value, first)| format!("({:.2})", value / first)).unwrap_or_default();
            format!("{:>10} {ratio:<8}", value.map_or_else(|| "-".to_owned(), |value| format!("{value:.places$}")))
        };
        if values.iter().any(Option::is_some) {
            out += &format!("  {name:<34}{}\n", values.iter().enumerate().map(cell).collect::<String>().trim_end());
        }
    }
    out
}

fn of_puts(total: &PhaseTotal, value: f64) -> Option<f64> {
    (total.whole.keys_put > 0).then_some(value)
}

fn of_gets(total: &PhaseTotal, value: f64) -> Option<f64> {
    (total.whole.gets.count > 0).then_some(value)
}
