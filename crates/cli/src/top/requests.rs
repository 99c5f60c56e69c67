//! Requests view of `bizra top`: the use of the engines, and the requests that run, wait or have ended.

use bizra_api::inference::DiscoveredModel;
use bizra_api::requests::RequestPage;
use bizra_domain::request_record::RequestRecord;

use crate::requests::{format_ms, format_state, note, timeline};
use crate::show;

/// Width of a gauge and of a request's timeline, in characters.
const BAR_CHARS: usize = 16;

/// Explanation of the letters of a timeline.
pub(super) const LEGEND: &str =
    "q queued  l loading  r restoring  p prefill  d decoding  c slow client  n node";

/// State of the view.
#[derive(Debug, Default)]
pub(super) struct RequestsView {
    /// `None` until the node has sent one, which it does not for a guest.
    pub(super) page: Option<RequestPage>,
    /// Id and start of the selected request, since its row moves.
    selected: Option<(String, i64)>,
    pub(super) shows_details: bool,
}

impl RequestsView {
    fn records(&self) -> impl Iterator<Item = &RequestRecord> {
        self.page.iter().flat_map(|it| it.running.iter().chain(&it.ended))
    }

    /// Returns the selected request with its row, or else the first.
    pub(super) fn selected(&self) -> Option<(usize, &RequestRecord)> {
        let is_selected = |(_, it): &(usize, &RequestRecord)| {
            self.selected.as_ref().is_some_and(|(id, at)| (id, *at) == (&it.id, it.started_ms))
        };
        self.records().enumerate().find(is_selected).or(self.records().enumerate().next())
    }

    pub(super) fn move_selection(&mut self, rows: isize) {
        let row = self.selected().map_or(0, |it| it.0).saturating_add_signed(rows);
        self.selected =
            self.records().take(row + 1).last().map(|it| (it.id.clone(), it.started_ms));
    }

    /// Formats the requests as a table, with the header in the first line.
    pub(super) fn format_table(&self) -> String {
        let rows = self.records().map(|it| {
            show::row![
                format!("{:.12}", it.account),
                it.model.as_ref().map(|it| format!("{it:.20}")),
                format_state(it),
                format_ms(it.times.total_ms()),
                timeline(&it.times, BAR_CHARS),
                note(it).or(it.error.clone())
            ]
        });
        show::format_rows(&["ACCOUNT", "MODEL", "STATE", "TIME", "TIMELINE", "NOTE"], rows)
    }
}

/// Draws `used` of `total` as `#`, and `idle` after it as `-`.
fn gauge(used: u64, idle: u64, total: u64) -> String {
    let chars = |part: u64| (part.min(total) * BAR_CHARS as u64).div_ceil(total.max(1)) as usize;
    let filled = "#".repeat(chars(used));
    format!("[{:BAR_CHARS$}]", format!("{filled:-<width$}", width = chars(used + idle)))
}

/// Formats the use of the GPU's memory, and of each loaded model's slots and KV cache.
pub(super) fn format_engines(models: &[DiscoveredModel]) -> String {
    let loaded =
        || models.iter().filter(|it| it.backend != "alias").filter_map(|it| Some((it, it.engine?)));
    let gpu_total = loaded().map(|it| it.1.gpu_total_bytes).max().filter(|it| *it > 0);
    let gpu = gpu_total.map(|total| {
        let used: u64 = loaded().map(|it| it.0.gpu_bytes).sum();
        let text = format!("about {:.1} of {:.1} GB", used as f64 / 1e9, total as f64 / 1e9);
        show::row!["GPU memory", gauge(used, 0, total), text]
    });
    let caches = loaded().map(|(model, it)| {
        let (running, idle, total) =
            (it.kv_running_tokens, it.kv_idle_tokens, it.kv_capacity_tokens);
        let text = format!(
            "KV cache {running} + {idle} idle of {total}, {} of {} slots",
            it.running, it.slots
        );
        show::row![
            format!("{:.20}", model.name),
            gauge(running as u64, idle as u64, total as u64),
            text
        ]
    });
    show::format_table(&gpu.into_iter().chain(caches).collect::<Vec<_>>())
}
