// Sphinx ranks Python names above pages. Most readers want a guide, so guides come first and internals last.
var Scorer = {
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,
  objNameMatch: 11,
  objPartialMatch: 1,
  objPrio: {},
  objPrioDefault: 0,
  score([page, title, , , score, , kind]) {
    // Sphinx scores a page by its best word, and "task" is in a heading of most pages.
    const query = new URLSearchParams(location.search).get("q").trim().toLowerCase();
    if (kind !== "object" && query.includes(" ") && title.toLowerCase().includes(query)) score += Scorer.title;
    if (/^(start|guides|production)\//.test(page)) return score * 1.5;
    return /^(internals|repository)\//.test(page) ? score / 2 : score;
  },
};
