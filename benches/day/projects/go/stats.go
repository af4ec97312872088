// Package stats summarizes numbers.
package stats

// Sum adds the numbers.
func Sum(numbers []int) (sum int) {
	for _, n := range numbers {
		sum += n
	}
	return sum
}
