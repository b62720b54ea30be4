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
  score([page, , , , score]) {
    if (/^(start|guides|production)\//.test(page)) return score * 1.5;
    return /^(internals|repository)\//.test(page) ? score / 2 : score;
  },
};
