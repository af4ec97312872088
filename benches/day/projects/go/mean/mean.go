// Package mean computes averages.
package mean

import "example.invalid/stats"

// Of is the arithmetic mean, rounded towards zero.
func Of(numbers []int) int { return stats.Sum(numbers) / len(numbers) }
