//! Charts each host's packet rate in one line of ASCII. All lines share one scale.

use ratatui::layout::Rect;
use ratatui::text::Line;

use super::super::board::Board;
use super::{BOLD, host_style};
use crate::observe::overview::{format_rate, host_packet_rate, main_services};

/// The characters for rising rates. The first stands for no traffic at all.
const BLOCK_LEVELS: &[char] = &['_', '▁', '▂', '▃', '▄', '▅', '▆', '▇'];
const ASCII_LEVELS: &[char] = &['_', '.', ':', '|', '#'];
/// The room for a peak such as "1200000 at 03:10".
const PEAK_WIDTH: usize = 16;
const MIN_SCREEN_HEIGHT: u16 = 18;

/// Returns the chart, or nothing if there is no history or no room. If only some hosts fit, they
/// are those with the highest peaks.
pub fn chart(board: &Board, screen: Rect) -> Vec<Line<'static>> {
    let history = &board.history;
    let scale = match history.highest_rate() {
        Some(rate) if screen.height >= MIN_SCREEN_HEIGHT => rate.max(1.0),
        _ => return Vec::new(),
    };

    let services = Vec::from_iter(main_services(&board.status));
    let mut rows = Vec::new();
    for host in &board.status.hosts {
        let peak = history.peak(&host.name, host_packet_rate(host, &services));
        rows.extend(peak.map(|peak| (host, peak)));
    }

    let mut title = format!("PACKETS/S, LAST {} MIN", history.span_minutes());
    let room = usize::from(screen.height) / 6;
    if rows.len() > room {
        rows.sort_by(|(_, a), (_, b)| b.rate.total_cmp(&a.rate));
        rows.truncate(room);
        title += &format!(", BUSIEST {room}");
    }

    let title_width = usize::from(screen.width) - PEAK_WIDTH - 4;
    let longest_name = rows.iter().map(|(host, _)| host.name.len()).max();
    let name_width = longest_name.unwrap_or(0).min(title_width / 2);
    let chart_width = title_width - name_width - 2;

    let symbols = if board.is_utf8 {
        BLOCK_LEVELS
    } else {
        ASCII_LEVELS
    };

    let header = format!("  {title:title_width$}  PEAK (UTC)");
    let mut lines = vec![Line::styled(header, BOLD)];
    for (host, peak) in rows {
        let name = &host.name;
        let columns = history.columns(name, chart_width);
        let levels: String = columns
            .into_iter()
            .map(|rate| level(rate, scale, symbols))
            .collect();
        let peak = format!("{} at {}", format_rate(peak.rate), peak.time);

        let text = format!("  {name:name_width$.name_width$}  {levels}  {peak}");
        lines.push(Line::styled(text, host_style(board, host)));
    }
    lines
}

fn level(rate: Option<f64>, scale: f64, symbols: &[char]) -> char {
    let Some(rate) = rate else {
        return ' ';
    };
    let highest = symbols.len() - 1;
    let index = (rate / scale * highest as f64).ceil() as usize;
    symbols[index.min(highest)]
}
