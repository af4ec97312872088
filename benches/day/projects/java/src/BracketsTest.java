final class BracketsTest {
    public static void main(String[] args) {
        assert Brackets.balanced("(a(b))");
        assert !Brackets.balanced(")(");
        assert !Brackets.balanced("((");
        System.out.println("3 passed");
    }
}
