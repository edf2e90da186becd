/**
 * Removes the values of rows and statements from the messages of drivers and ORMs.
 *
 * The rules apply to text, because an application can quote an error in another one without keeping it as the cause.
 * Where a text does not show the end of the values, everything after their start is removed.
 */

import { stripVTControlCharacters } from 'node:util';

/** The first group of each pattern is kept, and the rest of the match is removed. */
const QUOTATIONS = [
  // Drizzle lists the parameters after the query.
  /(Failed query: .*?)(?:\s|\\n)+params: .*/s,
  // Prisma 7 prints the arguments of a call between its source code and an empty line.
  /(` invocation(?::\n\n| in\n[^\n]+\n\n(?:[^\n]+\n)*?→[^\n]*?))\{\n(?:[^\n]+(?:\n|$))*/g,
  // The same message has no empty line if the application has escaped or joined its lines.
  /(` invocation(?:: |:\\n| in | in\\n)[^{]*)\{.*/s,
  // A codec of Prisma 8 prints the value that it refuses.
  /(\b(?:pg|sql)\/[\w-]+@\d[^\n]*?)(?:, got |, but |: ).*/s,
  // These are details of PostgreSQL's errors, which Prisma 6 puts into its message.
  /(Failing row contains|\bKey \([^\n]*?\)(?==\()).*/s,
];

export function withoutValues(text: string): string {
  return QUOTATIONS.reduce((rest, pattern) => rest.replace(pattern, '$1'), stripVTControlCharacters(text));
}

/** Keeps the frames of a stack, which follow the message. */
export function stackWithoutValues(stack: string, message: string): string {
  const start = stack.indexOf(`${message}\n    at `);
  const end = start < 0 ? stack.length : start + message.length;
  return withoutValues(stack.slice(0, end)) + withoutValues(stack.slice(end));
}
