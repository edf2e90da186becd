//! Enumerates the ways in which the races of a step can end.
//!
//! The model asks [`Choices`] wherever the result depends on timing. It then applies the step again for each other
//! combination of answers, so the code for a step describes only one outcome at a time.

/// The answers for one application of a step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Choices {
    /// Each answer, with the number of answers that its question has.
    answers: Vec<(usize, usize)>,
    asked: usize,
}

impl Choices {
    /// Returns a number below `count`.
    pub(super) fn below(&mut self, count: usize) -> usize {
        if self.asked == self.answers.len() {
            self.answers.push((0, count));
        }
        self.asked += 1;
        self.answers[self.asked - 1].0
    }

    pub(super) fn either(&mut self) -> bool {
        self.below(2) == 1
    }

    /// Returns the next combination of answers, or `None` after the last one.
    pub(super) fn next(mut self) -> Option<Self> {
        loop {
            let (answer, count) = self.answers.pop()?;
            if answer + 1 < count {
                self.answers.push((answer + 1, count));
                return Some(Self { answers: self.answers, asked: 0 });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_combination_is_visited_once_although_questions_depend_on_answers() {
        let (mut next, mut visited) = (Some(Choices::default()), Vec::new());
        while let Some(mut choices) = next {
            visited.push(choices.either().then(|| choices.below(3)));
            next = choices.next();
        }
        assert_eq!(visited, [None, Some(0), Some(1), Some(2)]);
    }
}
