package mean

import "testing"

func TestOf(t *testing.T) {
	if got := Of([]int{2, 4}); got != 3 {
		t.Errorf("got %d", got)
	}
}
